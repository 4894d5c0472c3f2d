"""What all drafters share that read taps and compute a whole block in one pass, whatever their network."""

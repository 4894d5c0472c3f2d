"""Tables and plots, for the reports of training, launcher and laboratory."""

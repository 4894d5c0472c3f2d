"""Where models come from and how their files are read: the hub, directories, safetensors and GGUF."""

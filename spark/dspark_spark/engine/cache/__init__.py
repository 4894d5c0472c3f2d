"""The prefix cache: which rows and states slots and saved copies hold, and who may start from them."""

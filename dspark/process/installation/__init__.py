"""The optional packages and add-ons of this installation."""

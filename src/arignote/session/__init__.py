"""What `attach` and DDP scripts share: one module that the workers train together."""

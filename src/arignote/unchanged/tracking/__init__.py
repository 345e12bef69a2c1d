"""Find a script's optimizers and collectives, and show them to the rules and the checks."""

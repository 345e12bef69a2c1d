"""The built-in models of `arignote train`, and the base classes for user-defined models."""

"""The checks of each phase, one module per phase."""

"""Has a package for each kind of governed system, and the phase that both share."""

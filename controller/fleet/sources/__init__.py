"""Sources that count each server's requests second by second: a module for each kind."""

"""Sources that count each server's requests, and judge nothing: a module or folder for each kind."""

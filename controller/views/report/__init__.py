"""Writes the reports of a run: for the terminal, Markdown, JUnit and plots."""

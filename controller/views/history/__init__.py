"""Folds the events of a journal into one history, which every report, page and explanation reads."""

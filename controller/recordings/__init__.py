"""Adapts recordings as plants, and reads them from files and stores."""

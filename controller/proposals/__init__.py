"""Proposes changes that need a person's approval, with their reasons, expected effects and instructions."""

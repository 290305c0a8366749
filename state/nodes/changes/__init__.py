"""Follows what others change in each service, and whether its users are harmed. It decides no action."""

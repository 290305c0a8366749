"""The interface for agents: a server of the Model Context Protocol (MCP) that queries and controls a running daemon."""

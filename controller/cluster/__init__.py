"""QECS clusters: how IACE reaches them, what it proposes for them, and their simulation."""

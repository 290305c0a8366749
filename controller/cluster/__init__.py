"""QECS clusters: how IACE reaches them, and how it audits their ledger."""

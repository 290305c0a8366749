"""The systems that tests and benchmarks let IACE govern, and the records by which they judge it.

It imports the product, and neither tests nor benchmarks. It is not installed with IACE.
"""

"""The control loop: one tick, the phases before it, the run or daemon around it, and who of several may act."""

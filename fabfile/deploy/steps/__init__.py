"""The steps of the application flow. `order.py` lists them, and `step.py` has their interface."""

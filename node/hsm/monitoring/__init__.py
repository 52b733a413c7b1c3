"""An HSM node's monitoring port: `catalogue.py` lists its metrics, and `listener.py` serves them."""

"""Commands for dedicated HSMs and custom key stores."""

"""Code that commands of several subjects share. It imports no command."""

"""Human-readable timelines of runs. `model` turns a trace's records into spans and moments, `text` renders them for a
terminal, `page` renders them for a browser, and `draw` writes both files."""

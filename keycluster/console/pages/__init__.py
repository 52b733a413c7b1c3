"""One module or package per subject. The console serves each one that has a `SECTION`, a `page.Section`."""

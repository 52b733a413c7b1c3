"""What clients and nodes both need from the machine that they run on: name resolution, threads and local files."""

"""The environment that the product runs on in a simulated region: virtual time, and I/O that a seed determines.

wire.py                      virtual time; deterministic.py makes trio a function of a seed
clock.py, entropy.py         the `Clock` and `Entropy` interfaces
network.py                   the `Network` interface, built on trust.py, sim_stream.py, pipes.py and links.py
objects.py                   the `ObjectStore` interface: a bucket with outages
process.py                   processes that can be paused and killed
guards.py                    denies real clocks, sockets, threads and randomness to the code under test
"""

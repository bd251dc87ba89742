"""A program that writes a large log."""

LOGGING_SCRIPT = """
import random, sys
for number in range(int(sys.argv[1])):
    sys.stdout.write(f"step {number:010} loss {random.random():.6f} sample {random.getrandbits(128):032x} {'.' * 29}\\n")
"""

"""Code shared by the image algorithms. `sources` has no third-party dependencies."""

"""Code shared by LDA and the Neural Topic Model."""

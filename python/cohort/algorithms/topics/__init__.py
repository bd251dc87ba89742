"""What LDA and the Neural Topic Model share."""

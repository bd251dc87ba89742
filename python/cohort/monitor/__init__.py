"""Model monitoring and Clarify analyses. The entry points are `analyzer`, `clarify` and `bias`."""

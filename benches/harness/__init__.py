"""Code shared by the scripts in `benches`. Start with `cluster.Cluster`."""

"""IP Insights: vectors of entities and of addresses, whose product says how usual a pair is."""

"""IP Insights: learns embeddings of entities and IP addresses, whose dot product scores how typical a pair is."""

from .. import disable_openmp_spinning, pause_garbage_collection

disable_openmp_spinning()
pause_garbage_collection()

"""The Neural Topic Model: the variational document model of Miao, Yu and Blunsom (2016)."""

from .. import disable_openmp_spinning, pause_garbage_collection

disable_openmp_spinning()
pause_garbage_collection()

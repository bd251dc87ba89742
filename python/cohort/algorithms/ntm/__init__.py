"""The Neural Topic Model: the variational document model of Miao, Yu and Blunsom (2016)."""

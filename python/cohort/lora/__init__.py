"""Fine-tunes a language model for JumpStart's programs, with the algorithm `transformer`."""

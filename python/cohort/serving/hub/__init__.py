"""Serves the models of Hugging Face's hub: JumpStart's forms, embeddings, and any language model."""

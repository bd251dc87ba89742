"""Serves Hugging Face hub models: JumpStart's request formats, embeddings and language models."""

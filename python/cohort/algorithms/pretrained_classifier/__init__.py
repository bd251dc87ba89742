"""Fine-tunes a Hugging Face Transformers model for text or image classification."""

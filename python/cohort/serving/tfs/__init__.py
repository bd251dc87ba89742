"""Serves TensorFlow models as TensorFlow Serving (TFS) and AWS's image around it do."""

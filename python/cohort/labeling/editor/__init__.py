"""The labeling editor: Label Studio, running inside the job's process."""

"""The editor of a labeling job: Label Studio, in the process of the job."""

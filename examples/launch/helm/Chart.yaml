apiVersion: v2
name: cohort
description: A cluster of Cohort with three coordinators and any number of workers. Install one in each namespace.
version: 0.1.0
kubeVersion: ">=1.30.0-0"

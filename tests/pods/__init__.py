"""The Helm chart in the pods of a one-node Kubernetes. See README.md."""

"""Third-party operators and add-ons, run on local clusters with the manifests that they ship."""

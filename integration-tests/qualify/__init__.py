"""`make qualify`: runs every suite on one commit, and prints one table."""

"""One module for each scenario, which defines `SCENARIO`."""

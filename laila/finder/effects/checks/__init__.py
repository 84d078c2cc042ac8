"""The comparisons of a trial with other runs: `faults` with runs without faults, `races` with sequential ones."""

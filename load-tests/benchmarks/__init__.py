"""The published benchmarks: `parts` measures, `results` stores the figures, and `pages` puts them into the manual."""

"""Single history files, also of other tools: `laila lab judge`. docs/lab/histories.md describes the formats."""

"""Single history files, also of other tools: `laila lab judge`. docs/histories.md describes the formats."""

"""The image of the containers in which fault agents run."""

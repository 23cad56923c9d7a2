"""Reading, bounding and escaping the text that people and clients supply."""

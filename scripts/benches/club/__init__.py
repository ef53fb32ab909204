"""Friends with different hours, who pass the model on."""

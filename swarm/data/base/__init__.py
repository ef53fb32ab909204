"""The types that all of the data pipeline shares: samples, batches and streams."""

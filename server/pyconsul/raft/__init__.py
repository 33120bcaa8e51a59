"""Sans-IO Raft: takes messages and the time as input, and outputs ``Ready`` batches."""

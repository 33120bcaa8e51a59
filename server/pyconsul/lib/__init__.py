"""General utilities: futures, time slicing, timers, protobuf and gRPC framing."""

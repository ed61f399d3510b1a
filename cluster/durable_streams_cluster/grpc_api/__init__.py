"""The grpc_api package."""

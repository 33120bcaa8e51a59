"""Real and emulated proxies, and checks of their xDS resources."""

"""The data endpoints for web UIs, and file serving for a custom UI."""

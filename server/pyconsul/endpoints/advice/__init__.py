"""The server side of least-privilege advice: recording, collecting and answering."""

"""The client's HTTP/1.1 and HTTP/2 connections, which ``HttpTransport`` uses."""

"""Status reporting: the HTTP status pages, text reports and statsd metrics."""

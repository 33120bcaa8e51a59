"""What every daemon needs: logs, metrics, signals, systemd and a status page."""

"""Actions that follow a file change: commands, child reloads and HAProxy updates."""

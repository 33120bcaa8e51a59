"""Decide when each template is rendered, and run the render loop."""

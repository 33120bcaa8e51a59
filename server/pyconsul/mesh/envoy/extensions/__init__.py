"""Envoy extensions, which change the generated resources of a proxy.

Each extension is one module with a subclass of ``base.Extension``. ``registry.py``
decodes an ``EnvoyExtensions`` list, and ``pipeline.py`` applies it.
"""

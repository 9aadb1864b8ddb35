"""Real nodes in the networks of homes, offices and clouds, which are built from namespaces."""

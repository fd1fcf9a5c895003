"""Infrastructure shared by all components: settings, process lifecycle and background tasks."""

"""The process of either server: privileges, logging, unsealing, signals and exit statuses."""

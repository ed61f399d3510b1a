"""Version 1 of the services. Changes must be compatible: fields may be added, and field numbers are never reused."""

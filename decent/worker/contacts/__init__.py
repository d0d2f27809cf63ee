"""What lies between a schedule and the exchanges that it asks for."""

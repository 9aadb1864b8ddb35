"""Ages a mesh of real processes by a year, with clocks that skip each night."""

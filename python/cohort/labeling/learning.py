"""The editor, with the packages of active learning (`learning.txt`)."""

from .editor.driver import main

if __name__ == "__main__":
    main()
